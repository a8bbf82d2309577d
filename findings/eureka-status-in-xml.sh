#!/usr/bin/env bash
# Eureka's server: an instance that was taken out of service is reported as DOWN, but only when it
# is requested individually and in XML.
#
# Expected: an instance has the same status, however it is read.
# Happens: GET apps/APP/ID in XML, which is the default format, says DOWN for OUT_OF_SERVICE. The
# same request in JSON, and the list of the app in XML, say OUT_OF_SERVICE.
#
# Seen with Eureka 2.0.5, in the server of Spring Cloud 2025.1.0, on 2026-12-27:
#   app in XML: OUT_OF_SERVICE
#   instance in JSON: OUT_OF_SERVICE
#   instance in XML: DOWN
set -euo pipefail

directory=$(mktemp -d)
server=
finish() {
    if [[ -n $server ]]; then
        kill "$server" 2> /dev/null || true
        wait "$server" 2> /dev/null || true
    fi
    rm -rf "$directory"
}
trap finish EXIT
cd "$directory"

cat > pom.xml <<'XML'
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencyManagement><dependencies>
    <dependency>
      <groupId>org.springframework.boot</groupId><artifactId>spring-boot-dependencies</artifactId>
      <version>4.0.0</version><type>pom</type><scope>import</scope>
    </dependency>
    <dependency>
      <groupId>org.springframework.cloud</groupId><artifactId>spring-cloud-dependencies</artifactId>
      <version>2025.1.0</version><type>pom</type><scope>import</scope>
    </dependency>
  </dependencies></dependencyManagement>
  <dependencies><dependency>
    <groupId>org.springframework.cloud</groupId>
    <artifactId>spring-cloud-starter-netflix-eureka-server</artifactId>
  </dependency></dependencies>
</project>
XML
cat > Server.java <<'JAVA'
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.netflix.eureka.server.EnableEurekaServer;

@EnableAutoConfiguration
@EnableEurekaServer
public class Server {
    public static void main(String[] args) {
        SpringApplication.run(Server.class, args);
    }
}
JAVA
mvn dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory=jars > maven.log 2>&1 ||
    { cat maven.log >&2; exit 1; }

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
java -cp 'jars/*' Server.java --server.address=127.0.0.1 --server.port="$port" \
    --eureka.client.register-with-eureka=false --eureka.client.fetch-registry=false \
    --eureka.server.use-read-only-response-cache=false > server.log 2>&1 &
server=$!
until curl --silent --fail --output /dev/null "http://127.0.0.1:$port/eureka/apps/"; do
    kill -0 "$server" 2> /dev/null || { cat server.log >&2; exit 1; }
    sleep 0.5
done

app=http://127.0.0.1:$port/eureka/apps/PAY
curl --silent --fail --header 'Content-Type: application/json' "$app" --data '{"instance": {
    "instanceId": "a", "hostName": "a", "ipAddr": "10.0.0.1", "app": "PAY", "status": "UP",
    "dataCenterInfo": {
        "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"}}}'
curl --silent --fail --request PUT "$app/a/status?value=OUT_OF_SERVICE"

status() {
    curl --silent --fail --header "Accept: application/$1" "$2" |
        grep --only-matching --perl-regexp '(<status>|"status":")\K[A-Z_]+'
}
seen="app in XML: $(status xml "$app")
instance in JSON: $(status json "$app/a")
instance in XML: $(status xml "$app/a")"
echo "$seen"
[[ $seen == *OUT_OF_SERVICE*OUT_OF_SERVICE*DOWN ]] || { echo "The behaviour has changed." >&2; exit 1; }
