<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>demo</groupId><artifactId>typed</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.kiwiproject</groupId><artifactId>consul-client</artifactId><version>1.9.0</version></dependency>
    <dependency><groupId>io.vertx</groupId><artifactId>vertx-consul-client</artifactId><version>4.5.10</version></dependency>
  </dependencies>
</project>
