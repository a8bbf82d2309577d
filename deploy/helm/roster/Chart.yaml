apiVersion: v2
name: roster
description: A replicated service registry with health checks, DNS, locks, hash rings and shards
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
