# One broker with a disk of its own, for all clients in the cluster, who find it at straum.NAMESPACE:9092. The image is made by
# contrib/release: put it into a registry of yours, and name it below. Then:
#   kubectl apply --filename contrib/kubernetes.yaml
# Whoever reaches it in the cluster may read and write everything. docs/install.md has the lines for TLS and logins.
apiVersion: v1
kind: Service
metadata:
  name: straum
spec:
  clusterIP: None # The name leads to the broker itself.
  selector:
    app: straum
  ports:
    - name: kafka
      port: 9092
    - name: monitor
      port: 9093
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: straum
spec:
  serviceName: straum
  replicas: 1 # More would be brokers that know nothing of each other. Many brokers need --store.
  selector:
    matchLabels:
      app: straum
  template:
    metadata:
      labels:
        app: straum
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
      containers:
        - name: broker
          image: straum:0.1.0
          command:
            - straum
            - --data-dir=/data
            - --listen=PLAINTEXT://0.0.0.0:9092
            - --advertise=straum.$(NAMESPACE):9092
            - --monitor=0.0.0.0:9093
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          ports:
            - name: kafka
              containerPort: 9092
            - name: monitor
              containerPort: 9093
          readinessProbe: # There is no other probe: a broker that cannot go on ends by itself.
            httpGet:
              path: /readyz
              port: monitor
          volumeMounts:
            - name: data
              mountPath: /data
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 10Gi
