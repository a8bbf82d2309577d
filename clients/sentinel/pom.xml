<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>example.roster</groupId>
    <artifactId>roster-parent</artifactId>
    <version>${revision}</version>
    <relativePath>../java</relativePath>
  </parent>
  <artifactId>roster-sentinel-parent</artifactId>
  <packaging>pom</packaging>
  <name>Roster for Sentinel</name>
  <description>Jars that connect Sentinel's dashboard and services to Roster</description>

  <modules>
    <module>../java/roster-client</module>
    <module>roster-sentinel</module>
    <module>sample-service</module>
    <module>dashboard-stand-in</module>
    <module>roster-sentinel-dashboard</module>
    <module>integration-tests</module>
  </modules>

  <properties>
    <!-- These jars are loaded into Sentinel, which is built for Java 8. -->
    <maven.compiler.release>8</maven.compiler.release>
    <sentinel.version>1.8.9</sentinel.version>
    <!-- That of the dashboard. -->
    <spring-boot.version>2.5.12</spring-boot.version>
  </properties>

  <dependencyManagement>
    <dependencies>
      <dependency>
        <groupId>com.alibaba.csp</groupId>
        <artifactId>sentinel-transport-common</artifactId>
        <version>${sentinel.version}</version>
      </dependency>
      <dependency>
        <groupId>com.alibaba.csp</groupId>
        <artifactId>sentinel-transport-simple-http</artifactId>
        <version>${sentinel.version}</version>
      </dependency>
    </dependencies>
  </dependencyManagement>

  <build>
    <pluginManagement>
      <plugins>
        <plugin>
          <artifactId>maven-surefire-plugin</artifactId>
          <configuration>
            <systemPropertyVariables>
              <csp.sentinel.log.dir>${project.build.directory}/sentinel</csp.sentinel.log.dir>
              <JM.LOG.PATH>${project.build.directory}/sentinel</JM.LOG.PATH>
            </systemPropertyVariables>
          </configuration>
        </plugin>
      </plugins>
    </pluginManagement>
  </build>
</project>
