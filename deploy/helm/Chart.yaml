apiVersion: v2
name: pinfold
description: A distributed KV cache for LLM serving
version: 0.13.0
appVersion: "0.13.0"
kubeVersion: ">=1.25.0-0"
