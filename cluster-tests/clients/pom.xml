<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>drivers</groupId><artifactId>all</artifactId><version>1</version><packaging>pom</packaging>
  <modules><module>../../clients/java</module><module>java</module><module>spring/boot-3</module><module>spring/boot-4</module>
    <module>../../examples/counter/java</module></modules>
</project>
