spec:
  replicas: 1
  strategy: {type: Recreate}
  template:
    spec:
      securityContext: {fsGroup: 10001}
      containers:
        - name: worker
          env:
            - {name: EFFECTLOG_STORE, value: /data/orders.db}
          volumeMounts:
            - {name: orders, mountPath: /data}
      volumes:
        - name: orders
          persistentVolumeClaim: {claimName: orders}
