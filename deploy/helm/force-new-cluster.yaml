# Makes one surviving member a cluster of its own after the quorum is lost for good. See docs/helm.md before you use it.
#
# This pod is for member dipper-0 of the release dipper. Change the two names for another member, and the image to yours.
apiVersion: v1
kind: Pod
metadata:
  name: force-new-cluster
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: dipper
      image: localhost/dipper:0.4.0
      # With its default URLs, the member listens only on the pod's loopback address.
      command: [dipper, --name=dipper-0, --data-dir=/var/lib/dipper/data, --force-new-cluster]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - {name: data, mountPath: /var/lib/dipper}
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-dipper-0
