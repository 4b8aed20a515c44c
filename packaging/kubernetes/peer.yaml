# The standing peer of the member bank-a, whose folder folder.yaml has made. If its key has a passphrase, first run
#   kubectl create secret generic bank-a --from-file=p2pfl-passphrase=FILE
# It stays up after a training, so a Deployment suits it. To decide about jobs:
#   kubectl exec deployment/bank-a -- p2pfl jobs /peer
# Under cgroup v2, a job beyond the memory limit ends the whole container; its jobs go on after the restart.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: bank-a
  labels: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
spec:
  replicas: 1
  strategy: {type: Recreate}  # two peers must never run with one key
  selector:
    matchLabels: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
  template:
    metadata:
      labels: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 120  # for the current round, and to leave
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise each start would let the group read the private key, and the peer would refuse it.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: peer
          image: p2pfl:0.13.0
          args: [serve, --quiet, /peer]  # `peer` would end with its training, and be restarted for ever
          env:
            - {name: CREDENTIALS_DIRECTORY, value: /run/credentials}  # where the peer looks for p2pfl-passphrase
          ports:
            - {name: p2pfl, containerPort: 4001}
            - {name: websocket, containerPort: 8080}
            - {name: metrics, containerPort: 9464}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 30
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 4Gi}  # up to four jobs run at once
          volumeMounts:
            - {name: folder, mountPath: /peer}
            - {name: temporary, mountPath: /tmp}
            - {name: passphrase, mountPath: /run/credentials, readOnly: true}
      volumes:
        - name: folder
          persistentVolumeClaim: {claimName: bank-a}
        - name: temporary
          emptyDir: {}
        - name: passphrase
          secret: {secretName: bank-a, optional: true, defaultMode: 0400}
---
apiVersion: v1
kind: Service
metadata:
  name: bank-a
  labels: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
spec:
  type: LoadBalancer
  # Also while the peer is not ready: others connect to it before the first round.
  publishNotReadyAddresses: true
  ipFamilyPolicy: PreferDualStack
  selector: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
  ports:
    - {name: p2pfl, port: 4001, targetPort: p2pfl}
