# `dipperctl guard` as a static pod beside an API server, with the client certificate that kubeadm gives that server.
#
# Copy it to /etc/kubernetes/manifests/ on each control plane host, and set --endpoints to the API server's --etcd-servers.
# docs/operate/guard.md says the rest.
apiVersion: v1
kind: Pod
metadata:
  name: dipper-guard
  namespace: kube-system
  labels:
    component: dipper-guard
    tier: control-plane
spec:
  # The guard sees only the connections of its own network namespace.
  hostNetwork: true
  priorityClassName: system-node-critical
  # The key belongs to root.
  securityContext:
    runAsUser: 0
    runAsGroup: 0
    seccompProfile:
      type: RuntimeDefault
  containers:
  - name: guard
    image: localhost/dipper:0.8.0
    imagePullPolicy: IfNotPresent
    command:
    - dipperctl
    - guard
    - --endpoints=https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379
    - --cacert=/etc/kubernetes/pki/etcd/ca.crt
    - --cert=/etc/kubernetes/pki/apiserver-etcd-client.crt
    - --key=/etc/kubernetes/pki/apiserver-etcd-client.key
    - --listen-metrics=127.0.0.1:2382
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
        add: [NET_ADMIN]
    resources:
      requests:
        cpu: 25m
        memory: 32Mi
    # Single files, because their directories also hold the keys of the CAs. kubeadm renews them in place, so the pod sees the new
    # ones. If another tool renames new files over them, restart the pod afterwards.
    volumeMounts:
    - name: ca
      mountPath: /etc/kubernetes/pki/etcd/ca.crt
      readOnly: true
    - name: certificate
      mountPath: /etc/kubernetes/pki/apiserver-etcd-client.crt
      readOnly: true
    - name: key
      mountPath: /etc/kubernetes/pki/apiserver-etcd-client.key
      readOnly: true
  volumes:
  - name: ca
    hostPath:
      path: /etc/kubernetes/pki/etcd/ca.crt
      type: File
  - name: certificate
    hostPath:
      path: /etc/kubernetes/pki/apiserver-etcd-client.crt
      type: File
  - name: key
    hostPath:
      path: /etc/kubernetes/pki/apiserver-etcd-client.key
      type: File
