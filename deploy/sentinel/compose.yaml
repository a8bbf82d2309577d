# Two Sentinel dashboards and two sample services on the three nodes of ../../compose.yaml. From the repository's root:
#
#   mvn --file clients/sentinel package -DskipTests
#   export SENTINEL_DASHBOARD_JAR=/path/to/sentinel-dashboard-1.8.9.jar    # from Sentinel's releases on GitHub
#   docker compose -f compose.yaml -f deploy/sentinel/compose.yaml up --build
#
# The dashboards are at http://127.0.0.1:8081 and 8082, user and password: sentinel. All paths here are relative to the
# repository's root, because Docker Compose uses the directory of the first file. `docker compose down --volumes
# --remove-orphans` deletes everything.

x-dashboard: &dashboard
  image: eclipse-temurin:17-jre
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  environment: &environment
    ROSTER_NODES: roster-1:7400,roster-2:7400,roster-3:7400
  command:
    - java
    - -Dserver.port=8080
    - -Dloader.path=/jars/roster-sentinel-dashboard.jar
    - -cp
    - /jars/sentinel-dashboard.jar
    - org.springframework.boot.loader.PropertiesLauncher
  volumes:
    - ${SENTINEL_DASHBOARD_JAR:?set it to the path of sentinel-dashboard-1.8.9.jar}:/jars/sentinel-dashboard.jar:ro
    - ./clients/sentinel/roster-sentinel-dashboard/target/roster-sentinel-dashboard-0.1.0.jar:/jars/roster-sentinel-dashboard.jar:ro

x-service: &service
  image: eclipse-temurin:17-jre
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  volumes: ["./clients/sentinel/sample-service/target:/service:ro"]

services:
  sentinel-dashboard-1:
    <<: *dashboard
    # Browsers send a host's cookies to all of its ports, so each dashboard needs a different session cookie name.
    environment: { <<: *environment, SERVER_SERVLET_SESSION_COOKIE_NAME: sentinel_dashboard_1 }
    ports: ["127.0.0.1:8081:8080"]
  sentinel-dashboard-2:
    <<: *dashboard
    environment: { <<: *environment, SERVER_SERVLET_SESSION_COOKIE_NAME: sentinel_dashboard_2 }
    ports: ["127.0.0.1:8082:8080"]

  # Each of these sample services calls the Sentinel resource "checkout" 20 times per second.
  shop-1: &shop
    <<: *service
    command:
      - java
      - -Dproject.name=shop
      - -Dcsp.sentinel.dashboard.server=roster-1:7400,roster-2:7400,roster-3:7400
      - -jar
      - /service/sample-service-0.1.0.jar
      - checkout
      - "20"
  shop-2: *shop
