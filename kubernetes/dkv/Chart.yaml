apiVersion: v2
name: dkv
description: A replicated key-value store for configuration, locks, leader election and service discovery
type: application
version: 1.3.1
appVersion: "1.3.1"
kubeVersion: ">=1.27.0-0"
