apiVersion: v2
name: dkv
description: A replicated key-value store for configuration, locks, leader election and service discovery
type: application
version: 2.0.0
appVersion: "2.0.0"
kubeVersion: ">=1.27.0-0"
