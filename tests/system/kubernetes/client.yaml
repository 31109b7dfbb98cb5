# The pod that runs the workload and dkvctl. The test substitutes the image name.
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 0
  securityContext:
    runAsNonRoot: true
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: client
      image: IMAGE
      command: [sleep, infinity]
      resources: {requests: {cpu: 200m}} # without a request, a busy host starves the load
      env:
        - {name: DKVCTL_ENDPOINT, value: "dkv-peers:3000"}
        - {name: DKVCTL_CERTS, value: /certs}
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts: [{name: certs, mountPath: /certs}]
  volumes:
    - {name: certs, secret: {secretName: dkv-admin, defaultMode: 0440}}
