# A pod with the account and the volumes of kubernetes.yaml, but without a broker. Set the image.
apiVersion: v1
kind: Pod
metadata:
  name: cursus-repair
spec:
  restartPolicy: Never
  enableServiceLinks: false
  automountServiceAccountToken: false
  # As process 1, sleep ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: repair
      image: registry.example.com/cursus
      command: [sleep, infinity]
      resources:
        requests: {cpu: 500m, memory: 1Gi}
      securityContext:
        readOnlyRootFilesystem: true
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/cursus}
        - {name: backups, mountPath: /var/backups/cursus}
        - {name: tmp, mountPath: /tmp}
        - {name: config, mountPath: /etc/cursus, readOnly: true}
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: cursus-data}}
    - {name: backups, persistentVolumeClaim: {claimName: cursus-backups}}
    - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
    - {name: config, secret: {secretName: cursus-config, defaultMode: 0440}}
