# A standalone broker with a persistent volume. Clients connect to straum.NAMESPACE:9092.
# Build the image with contrib/release, push it to your registry, and set `image` below. Then run:
#   kubectl apply --filename contrib/kubernetes.yaml
# The listener is unencrypted and unauthenticated: any pod that reaches it has full access.
# To add TLS and authentication, see docs/getting-started/install.md.
apiVersion: v1
kind: Service
metadata:
  name: straum
spec:
  clusterIP: None # Headless: the name resolves to the broker's pod.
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
  replicas: 1 # More replicas would be independent brokers. A cluster requires --store.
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
          args:
            - serve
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
          readinessProbe: # No liveness probe is needed: the broker exits on a fatal error.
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
