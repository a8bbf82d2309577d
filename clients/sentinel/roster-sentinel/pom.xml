<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>example.roster</groupId>
    <artifactId>roster-sentinel-parent</artifactId>
    <version>${revision}</version>
  </parent>
  <artifactId>roster-sentinel</artifactId>
  <name>Roster for services with Sentinel</name>
  <description>Heartbeats to all nodes of a Roster cluster, and rules from it, for services with Sentinel</description>

  <dependencies>
    <dependency>
      <groupId>example.roster</groupId>
      <artifactId>roster-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <!-- Part of every transport. It brings sentinel-core, the data source interfaces and fastjson. -->
    <dependency>
      <groupId>com.alibaba.csp</groupId>
      <artifactId>sentinel-transport-common</artifactId>
      <scope>provided</scope>
    </dependency>
    <!-- Optional at run time: they check the rules of their kinds. -->
    <dependency>
      <groupId>com.alibaba.csp</groupId>
      <artifactId>sentinel-parameter-flow-control</artifactId>
      <version>${sentinel.version}</version>
      <scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>com.alibaba.csp</groupId>
      <artifactId>sentinel-api-gateway-adapter-common</artifactId>
      <version>${sentinel.version}</version>
      <scope>provided</scope>
    </dependency>
    <!-- Needed at run time only with roster.token-server. -->
    <dependency>
      <groupId>com.alibaba.csp</groupId>
      <artifactId>sentinel-cluster-client-default</artifactId>
      <version>${sentinel.version}</version>
      <scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>com.alibaba.csp</groupId>
      <artifactId>sentinel-cluster-server-default</artifactId>
      <version>${sentinel.version}</version>
      <scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId>
      <artifactId>junit-jupiter</artifactId>
      <scope>test</scope>
    </dependency>
  </dependencies>
</project>
