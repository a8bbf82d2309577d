<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>example.roster</groupId>
    <artifactId>roster-parent</artifactId>
    <version>${revision}</version>
  </parent>
  <artifactId>roster-grpc</artifactId>
  <name>Roster for gRPC</name>
  <description>Resolves the gRPC target roster:///APP, and routes calls to the owners of their keys</description>

  <dependencies>
    <dependency>
      <groupId>example.roster</groupId>
      <artifactId>roster-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <!-- The oldest that works. The application brings its own: all jars of gRPC must have one version. -->
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-api</artifactId>
      <version>1.40.0</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>
</project>
