# Grafana loads every dashboard in this folder, including dashboard.json.
apiVersion: 1
providers:
  - {name: pinfold, type: file, options: {path: /etc/grafana/dashboards}}
