apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-worker
spec:
  replicas: 2
  selector:
    matchLabels: {app: shop-worker}
  template:
    metadata:
      labels: {app: shop-worker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8081"}
    spec:
      terminationGracePeriodSeconds: 70
      containers:
        - name: worker
          image: registry.example.com/shop:1
          command: [effectlog, worker, shop]
          args: [--drain, "60", --health, "0.0.0.0:8081", --log-format, json]
          env:
            - name: EFFECTLOG_STORE
              valueFrom:
                secretKeyRef: {name: shop, key: store}
          ports:
            - {name: health, containerPort: 8081}
          startupProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 10
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /ready, port: health}
            periodSeconds: 5
