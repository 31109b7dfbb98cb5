apiVersion: v2
name: dkv
description: A replicated key-value store for configuration, locks, leader election and service discovery
type: application
version: 1.2.2
appVersion: "1.2.2"
kubeVersion: ">=1.27.0-0"
