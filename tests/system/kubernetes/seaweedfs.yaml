# An S3 server. The test substitutes the image name.
apiVersion: v1
kind: Pod
metadata: {name: s3}
spec:
  terminationGracePeriodSeconds: 0
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: s3
      image: IMAGE
      command: [weed, -logtostderr, server, -s3, -dir=/tmp, -ip=127.0.0.1, -ip.bind=0.0.0.0]
      args: [-master.telemetry=false, -master.peers=none, -master.volumeSizeLimitMB=64, -volume.max=100, -volume.minFreeSpace=0]
      workingDir: /tmp
      env:
        - {name: AWS_ACCESS_KEY_ID, value: tester}
        - {name: AWS_SECRET_ACCESS_KEY, value: test-secret}
      readinessProbe: {tcpSocket: {port: 8333}, periodSeconds: 1}
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
