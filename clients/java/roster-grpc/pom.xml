<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>roster</groupId>
    <artifactId>roster-parent</artifactId>
    <version>${revision}</version>
  </parent>
  <artifactId>roster-grpc</artifactId>
  <description>Resolves the gRPC target roster:///APP</description>

  <dependencies>
    <dependency>
      <groupId>roster</groupId>
      <artifactId>roster-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-api</artifactId>
      <version>1.85.1</version>
    </dependency>
  </dependencies>
</project>
