# The controllers.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shardkv-ctrl
spec:
  serviceName: shardkv
  replicas: 3 # as many as SHARDKV_PEERS has; only `shardkv peer add` and `peer remove` change the members
  podManagementPolicy: Parallel # a new group needs all its peers before the first one is ready
  selector:
    matchLabels: {app: shardkv, group: "0"}
  template:
    metadata:
      labels: {app: shardkv, group: "0"}
    spec:
      automountServiceAccountToken: false
      shareProcessNamespace: true # as PID 1, Python would miss a SIGTERM while it loads
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: shardkv, group: "0"}
      containers:
        - name: peer
          image: shardkv
          command: [shardkv, serve, --json]
          envFrom:
            - configMapRef: {name: shardkv}
          env:
            - name: NAMESPACE # clients get the addresses below, so these must resolve in every namespace
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: SHARDKV_GID
              value: "0"
            - name: SHARDKV_PEERS
              value: >-
                shardkv-ctrl-0.shardkv.$(NAMESPACE).svc:7000,
                shardkv-ctrl-1.shardkv.$(NAMESPACE).svc:7000,
                shardkv-ctrl-2.shardkv.$(NAMESPACE).svc:7000
            - name: SHARDKV_CONTROLLERS
              value: $(SHARDKV_PEERS)
          ports:
            - {name: peer, containerPort: 7000}
            - {name: metrics, containerPort: 9700}
          startupProbe: # a peer opens its ports when it has recovered its disk
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            # Others may have a restarted pod's old address in their DNS cache for so long.
            initialDelaySeconds: 30 # not minReadySeconds, which many versions ignore for Parallel
            periodSeconds: 2
            timeoutSeconds: 3
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /srv/shardkv/data}
            - {name: secrets, mountPath: /srv/shardkv/secrets, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp # for `shardkv inspect`, and for commands that write files
          emptyDir: {}
        - name: secrets
          secret: {secretName: shardkv, defaultMode: 288} # 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shardkv-ctrl
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: shardkv, group: "0"}
