<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>example.roster</groupId>
    <artifactId>roster-sentinel-parent</artifactId>
    <version>${revision}</version>
  </parent>
  <artifactId>integration-tests</artifactId>
  <description>Tests with a cluster, real transports and several dashboards</description>

  <dependencies>
    <dependency>
      <groupId>example.roster</groupId>
      <artifactId>sample-service</artifactId>
      <version>${project.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>example.roster</groupId>
      <artifactId>roster-sentinel-dashboard</artifactId>
      <version>${project.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>example.roster</groupId>
      <artifactId>dashboard-stand-in</artifactId>
      <version>${project.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId>
      <artifactId>junit-jupiter</artifactId>
      <scope>test</scope>
    </dependency>
  </dependencies>
</project>
