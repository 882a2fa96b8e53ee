apiVersion: v2
name: nova
description: Runs pods without a network interface, behind a supervisor that enforces policy on all their traffic
type: application
version: 0.1.0
appVersion: "0.1.0"
# ValidatingAdmissionPolicy, the preStop sleep action and node names in ServiceAccount tokens.
kubeVersion: ">=1.30.0-0"
