<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>example.roster</groupId>
    <artifactId>roster-sentinel-parent</artifactId>
    <version>${revision}</version>
  </parent>
  <artifactId>roster-sentinel-dashboard</artifactId>
  <name>Roster for the Sentinel dashboard</name>
  <description>Several Sentinel dashboards on one Roster cluster; one jar beside the unmodified dashboard</description>

  <dependencies>
    <!-- Some of its classes become part of this jar. -->
    <dependency>
      <groupId>example.roster</groupId>
      <artifactId>roster-sentinel</artifactId>
      <version>${project.version}</version>
    </dependency>
    <!-- All of the following are in the dashboard. -->
    <dependency>
      <groupId>example.roster</groupId>
      <artifactId>dashboard-stand-in</artifactId>
      <version>${project.version}</version>
      <scope>provided</scope>
    </dependency>
    <!-- Writes the metadata of the configuration while compiling. -->
    <dependency>
      <groupId>org.springframework.boot</groupId>
      <artifactId>spring-boot-configuration-processor</artifactId>
      <version>${spring-boot.version}</version>
      <scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId>
      <artifactId>junit-jupiter</artifactId>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <artifactId>maven-shade-plugin</artifactId>
        <version>3.6.2</version>
        <executions>
          <execution>
            <phase>package</phase>
            <goals>
              <goal>shade</goal>
            </goals>
            <configuration>
              <createDependencyReducedPom>false</createDependencyReducedPom>
              <artifactSet>
                <includes>
                  <include>${project.groupId}:roster-sentinel</include>
                  <include>${project.groupId}:roster-client</include>
                  <include>com.google.code.gson:gson</include>
                </includes>
              </artifactSet>
              <filters>
                <filter>
                  <artifact>${project.groupId}:roster-sentinel</artifact>
                  <includes>
                    <include>roster/sentinel/AppliedRules.class</include>
                    <include>roster/sentinel/RuleKind.class</include>
                    <include>roster/sentinel/RuleVariant.class</include>
                  </includes>
                </filter>
                <filter>
                  <artifact>${project.groupId}:roster-client</artifact>
                  <includes>
                    <include>roster/**</include>
                  </includes>
                </filter>
                <filter>
                  <artifact>com.google.code.gson:gson</artifact>
                  <includes>
                    <include>com/**</include>
                  </includes>
                </filter>
              </filters>
              <!-- Otherwise the dashboard's Spring would find Gson, and configure it. -->
              <relocations>
                <relocation>
                  <pattern>com.google.gson</pattern>
                  <shadedPattern>roster.sentinel.dashboard.gson</shadedPattern>
                </relocation>
              </relocations>
            </configuration>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>
</project>
