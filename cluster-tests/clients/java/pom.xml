<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-parent</artifactId><version>4.2.1</version><relativePath/>
  </parent>
  <groupId>drivers</groupId><artifactId>drivers</artifactId><version>1</version>
  <properties><java.version>25</java.version><maven.test.redirectTestOutputToFile>true</maven.test.redirectTestOutputToFile></properties>
  <dependencies>
    <dependency><groupId>example.roster</groupId><artifactId>roster-grpc</artifactId><version>0.1.0</version></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-netty-shaded</artifactId><version>1.86.0</version></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-stub</artifactId><version>1.86.0</version></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-services</artifactId><version>1.86.0</version></dependency>
    <dependency><groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter</artifactId><scope>test</scope></dependency>
  </dependencies>
  <!-- The class path is target/drivers-1.jar:target/dependency/* -->
  <build><plugins><plugin>
    <artifactId>maven-dependency-plugin</artifactId>
    <executions><execution><phase>package</phase><goals><goal>copy-dependencies</goal></goals></execution></executions>
  </plugin></plugins></build>
</project>
