#!/usr/bin/env bash
# eureka-js-client with shouldUseDelta: when one of three instances stops, the client drops all three.
#
# Expected: getInstancesByAppId returns the two that are left.
# Happens: for each deleted instance in a delta, the client removes the first instance of its list,
# whichever that is. Eureka repeats a deletion in its deltas for 3 minutes, and the client removes
# one more each time until it reaches the instance that stopped. It never fetches the whole list
# again. getInstancesByVipAddress is not affected.
#
# Seen with eureka-js-client 4.5.0 and Eureka's server of Spring Cloud 2025.1.0 on 2026-12-22:
#   at first: 10.0.0.3 10.0.0.2 10.0.0.1
#   10.0.0.1 stopped, delta 1: 10.0.0.2 10.0.0.1
#   10.0.0.1 stopped, delta 2: 10.0.0.1
#   10.0.0.1 stopped, delta 3: none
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
npm install --silent --no-audit --no-fund --prefix . eureka-js-client@4.5.0

# Registrations leave the deltas after 2 seconds instead of 3 minutes, so that the test is short.
port=$(node -e 'const s = require("net").createServer().listen(0, "127.0.0.1", () => {
    console.log(s.address().port); s.close(); })')
java -cp 'jars/*' Server.java --server.address=127.0.0.1 --server.port="$port" \
    --eureka.client.register-with-eureka=false --eureka.client.fetch-registry=false \
    --eureka.server.use-read-only-response-cache=false \
    --eureka.server.response-cache-auto-expiration-in-seconds=1 \
    --eureka.server.retention-time-in-m-s-in-delta-queue=2000 \
    --eureka.server.delta-retention-timer-interval-in-ms=500 > server.log 2>&1 &
server=$!
until curl --silent --fail --output /dev/null "http://127.0.0.1:$port/eureka/apps/"; do
    kill -0 "$server" 2> /dev/null || { cat server.log >&2; exit 1; }
    sleep 0.5
done

cat > client.js <<'JAVASCRIPT'
const { setTimeout: sleep } = require("node:timers/promises");
const { Eureka } = require("eureka-js-client");

const port = process.argv[2];
const apps = `http://127.0.0.1:${port}/eureka/apps`;

async function register(ip) {
    const instance = {
        instanceId: ip, hostName: ip, ipAddr: ip, app: "PAY", vipAddress: "pay", status: "UP",
        port: { $: 8080, "@enabled": true },
        dataCenterInfo: {
            "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", name: "MyOwn",
        },
    };
    const headers = { "Content-Type": "application/json" };
    await fetch(`${apps}/PAY`, { method: "POST", headers, body: JSON.stringify({ instance }) });
}

async function main() {
    for (const number of [1, 2, 3]) await register(`10.0.0.${number}`);
    while ((await (await fetch(`${apps}/delta`)).text()).includes("10.0.0.")) await sleep(200);

    const silent = { debug() {}, info() {}, warn() {}, error: console.error };
    const client = new Eureka({
        logger: silent,
        shouldUseDelta: true,
        eureka: {
            host: "127.0.0.1", port, servicePath: "/eureka/apps/", registerWithEureka: false,
        },
    });
    const known = () => client.getInstancesByAppId("PAY").map((instance) => instance.hostName);
    await new Promise((done) => client.start(done));
    console.log(`at first: ${known().join(" ")}`);

    const stopped = known().at(-1);
    await fetch(`${apps}/PAY/${stopped}`, { method: "DELETE" });
    for (const delta of [1, 2, 3]) {
        await new Promise((done) => client.fetchRegistry(done));
        console.log(`${stopped} stopped, delta ${delta}: ${known().join(" ") || "none"}`);
    }
    client.stop();

    if (known().length > 0) {
        console.error("The behaviour has changed: the client still knows instances.");
        process.exitCode = 1;
    }
}

main();
JAVASCRIPT
node client.js "$port"
