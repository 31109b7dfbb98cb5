apiVersion: v2
name: dkv
description: A replicated key-value store for configuration, locks, leader election, service discovery, schedules and work queues
type: application
version: 4.0.0-dev0
appVersion: "4.0.0.dev0"
kubeVersion: ">=1.27.0-0"
