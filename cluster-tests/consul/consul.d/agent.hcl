# Settings of Consul's agent usually share the directory with the services.
log_level = "err"
enable_local_script_checks = true
telemetry {
  disable_hostname = true
}

check {
  name = "of the node"
  ttl  = "1h"
}
