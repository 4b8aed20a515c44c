# Lets others reach the peer of bank-a through the cluster's ingress, as a WebSocket on port 443. In its peer.toml:
#   listen = ["/ip4/0.0.0.0/tcp/8080/ws"]
#   announce = ["/dns/peer.bank-a.example/tcp/443/tls/ws"]
# With this, the Service of peer.yaml needs no load balancer.
# Any controller will do that forwards WebSockets and allows over 15 s without data. This takes the cluster's default
# one; ingressClassName names another.
apiVersion: v1
kind: Service
metadata:
  name: bank-a-websocket
  labels: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
spec:
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
  ports:
    - {name: websocket, port: 8080, targetPort: websocket}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: bank-a
  labels: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
spec:
  tls:
    - hosts: [peer.bank-a.example]
      secretName: peer-bank-a-tls
  rules:
    - host: peer.bank-a.example
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: bank-a-websocket
                port: {name: websocket}
