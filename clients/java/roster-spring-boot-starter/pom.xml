<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>example.roster</groupId>
    <artifactId>roster-parent</artifactId>
    <version>${revision}</version>
  </parent>
  <artifactId>roster-spring-boot-starter</artifactId>
  <name>Roster starter for Spring Boot</name>
  <description>Registration, discovery, load balancing and drains for Spring Boot 3.5 and 4</description>

  <dependencies>
    <dependency>
      <groupId>example.roster</groupId>
      <artifactId>roster-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <!-- The application's BOM of Spring Cloud replaces this version. Use only classes that all supported ones have. -->
    <dependency>
      <groupId>org.springframework.cloud</groupId>
      <artifactId>spring-cloud-starter-loadbalancer</artifactId>
      <version>5.1.1</version>
    </dependency>
  </dependencies>
</project>
