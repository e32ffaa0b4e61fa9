# Gives each pod the name POD.shardkv.NAMESPACE.svc. Clients need the pods' own addresses, so there is no load balancer.
apiVersion: v1
kind: Service
metadata:
  name: shardkv
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a peer is ready only after it has found the others
  selector:
    app: shardkv
  ports:
    - name: peer
      port: 7000
