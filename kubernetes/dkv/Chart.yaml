apiVersion: v2
name: dkv
description: A small replicated key-value store for configuration, locks, leadership and service addresses
type: application
version: 0.5.0-dev0
appVersion: "0.5.0.dev0"
kubeVersion: ">=1.27.0-0"
