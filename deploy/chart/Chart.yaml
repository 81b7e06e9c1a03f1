apiVersion: v2
name: landbridge
description: Connects Kubernetes clusters into one network, as CNI plugin and service proxy.
type: application
version: 0.2.0-dev
appVersion: 0.2.0-dev
kubeVersion: ">=1.30.0-0"
