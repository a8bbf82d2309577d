# Hourly backups of the cluster of kubernetes.yaml. Set your image below, then run these commands in its namespace.
# docs/operations.md tells how to restore a backup.
#
#   kubectl exec roster-0 -- roster token create backup --grant 'admin *' > token
#   kubectl create secret generic roster-backup --from-file=token && rm token
#   kubectl apply -f kubernetes-backup.yaml
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: roster-backups
spec:
  # The nodes must be able to mount this volume as well, for a restore.
  accessModes: [ReadWriteMany]
  resources:
    requests: { storage: 10Gi }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: roster-backup
spec:
  # Admits the backup job to the nodes, in addition to the policy in kubernetes.yaml.
  podSelector:
    matchLabels: { app.kubernetes.io/name: roster }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: roster-backup }
      ports:
        - { port: api }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: roster-backup
spec:
  schedule: "7 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: { app.kubernetes.io/name: roster-backup }
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          # Kubernetes would add environment variables for its services. Their names begin with ROSTER_, as those of
          # Roster's settings do.
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              # The image of the nodes.
              image: roster
              args: ["backup", "/backups", "--keep", "48"]
              env:
                - { name: ROSTER_ENDPOINT, value: "https://roster:7400" }
                - { name: ROSTER_CA_FILE, value: /etc/roster/certs/ca.crt }
                - { name: ROSTER_TOKEN_FILE, value: /etc/roster/backup/token }
              resources:
                requests: { cpu: 100m, memory: 64Mi }
                limits: { memory: 256Mi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: ca, mountPath: /etc/roster/certs, readOnly: true }
                - { name: token, mountPath: /etc/roster/backup, readOnly: true }
          volumes:
            - name: backups
              persistentVolumeClaim: { claimName: roster-backups }
            - name: ca
              secret: { secretName: roster-certs, items: [{ key: ca.crt, path: ca.crt }] }
            - name: token
              secret: { secretName: roster-backup, defaultMode: 0440 }
