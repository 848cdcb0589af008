apiVersion: v2
name: straum
description: A Kafka-compatible broker that acknowledges a write only after it is durable
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.28.0-0" # Broker ids come from the label apps.kubernetes.io/pod-index.
keywords: [kafka, streaming]
