# A member of Dipper as a static pod of a control plane, with the certificates and ports that kubeadm gives etcd.
#
# Copy it to /etc/kubernetes/manifests/ on each control plane host and change the name and the addresses: this one is for m1
# on 10.0.0.1. docs/operate/deploy.md says the rest.
apiVersion: v1
kind: Pod
metadata:
  name: dipper
  namespace: kube-system
  labels:
    component: dipper
    tier: control-plane
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  # The keys below /etc/kubernetes/pki belong to root, who needs no capability to read them.
  securityContext:
    runAsUser: 0
    runAsGroup: 0
    seccompProfile:
      type: RuntimeDefault
  containers:
  - name: dipper
    image: localhost/dipper:0.8.0
    imagePullPolicy: IfNotPresent
    command:
    - dipper
    - --name=m1
    - --data-dir=/var/lib/dipper
    - --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
    - --advertise-client-urls=https://10.0.0.1:2379
    - --listen-peer-urls=https://10.0.0.1:2380
    - --initial-advertise-peer-urls=https://10.0.0.1:2380
    - --initial-cluster=m1=https://10.0.0.1:2380,m2=https://10.0.0.2:2380,m3=https://10.0.0.3:2380
    - --listen-metrics-urls=http://127.0.0.1:2381
    - --cert-file=/etc/kubernetes/pki/etcd/server.crt
    - --key-file=/etc/kubernetes/pki/etcd/server.key
    - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --client-cert-auth=true
    - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
    - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --peer-client-cert-auth=true
    - --watch-progress-notify-interval=5s
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
    resources:
      requests:
        cpu: 100m
        memory: 512Mi
    # A member without a leader is alive: to start it again would not bring the others back.
    startupProbe:
      httpGet: {host: 127.0.0.1, port: 2381, path: /livez, scheme: HTTP}
      periodSeconds: 10
      timeoutSeconds: 15
      failureThreshold: 24
    livenessProbe:
      httpGet: {host: 127.0.0.1, port: 2381, path: /livez, scheme: HTTP}
      periodSeconds: 10
      timeoutSeconds: 15
      failureThreshold: 8
    readinessProbe:
      httpGet: {host: 127.0.0.1, port: 2381, path: /readyz, scheme: HTTP}
      periodSeconds: 1
      timeoutSeconds: 15
      failureThreshold: 3
    volumeMounts:
    - name: data
      mountPath: /var/lib/dipper
    - name: certificates
      mountPath: /etc/kubernetes/pki/etcd
      readOnly: true
  volumes:
  - name: data
    hostPath:
      path: /var/lib/dipper
      type: DirectoryOrCreate
  - name: certificates
    hostPath:
      path: /etc/kubernetes/pki/etcd
      type: DirectoryOrCreate
