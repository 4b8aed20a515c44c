# The volume for the folder of the member bank-a, and a pod to fill it with:
#   kubectl apply -f packaging/kubernetes/folder.yaml
#   kubectl cp bank-a/. bank-a-folder:/peer
#   kubectl delete pod bank-a-folder
# The folder must hold the charter's folder and the table too. In its peer.toml, set address = "0.0.0.0", exposed = true
# and port = 9464 under [metrics], for the probes.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: bank-a
  labels: {app.kubernetes.io/name: p2pfl, app.kubernetes.io/instance: bank-a}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 2Gi
---
apiVersion: v1
kind: Pod
metadata:
  name: bank-a-folder
  labels: {app.kubernetes.io/name: p2pfl-folder, app.kubernetes.io/instance: bank-a}
spec:
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    # Otherwise each start would let the group read the private key, and the peer would refuse it.
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: folder
      image: p2pfl:0.13.0
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      resources:
        limits: {cpu: 500m, memory: 256Mi}
      volumeMounts:
        - {name: folder, mountPath: /peer}
  volumes:
    - name: folder
      persistentVolumeClaim: {claimName: bank-a}
