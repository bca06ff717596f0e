# Trains a task on three pods. It needs the Secret `grapevine` and the ConfigMap `grapevine-task`; docs/guides/restarts.md has the
# commands that create them.
apiVersion: v1
kind: Service
metadata:
  name: grapevine
spec:
  clusterIP: None # the name `grapevine` leads to all pods, and `grapevine-0.grapevine` to the first
  publishNotReadyAddresses: true # a pod needs these names to become ready
  selector: {app.kubernetes.io/name: grapevine}
  ports:
    - {name: peers, port: 7000}
    - {name: metrics, port: 9100}
---
# The current folder of the peers, with their checkpoints and the model.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: grapevine-results
spec:
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 10Gi}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: grapevine
spec:
  completionMode: Indexed # a pod that replaces another one gets its host name, and so its id in the run
  completions: &pods 3
  parallelism: *pods
  backoffLimitPerIndex: 10 # evictions count too
  # The pod of an unreachable node stays Terminating. A podFailurePolicy would forbid this value, and that pod would not be replaced.
  podReplacementPolicy: TerminatingOrFailed
  template:
    metadata:
      labels: {app.kubernetes.io/name: grapevine}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9100"} # Prometheus also needs the read token
    spec:
      subdomain: grapevine
      restartPolicy: Never
      terminationGracePeriodSeconds: 3600 # the peer exits by its own deadline, which grows with the model
      tolerations: # the default is 300 s
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 60}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 60}
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: grapevine
          image: grapevine:cpu
          workingDir: /results
          args:
            - peer
            - --peers=3 # as `completions`
            - --address=grapevine-0.grapevine:7000 # further pods need no entry, because they connect to these
            - --address=grapevine-1.grapevine:7000
            - --address=grapevine-2.grapevine:7000
            - --listen=0.0.0.0:7000
            - --preset=lan
            - --metrics-port=9100
            - --checkpoint=checkpoint
            - --task=/task/my_task.py:Spirals
            - --max-seconds=60
          env:
            - {name: GRAPEVINE_PEER, valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-completion-index']"}}}
            - {name: GRAPEVINE_SECRET, valueFrom: {secretKeyRef: {name: grapevine, key: secret}}}
            - {name: OMP_NUM_THREADS, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
          ports:
            - {name: peers, containerPort: 7000}
            - {name: metrics, containerPort: 9100}
          # The web server starts when the pod has loaded its model and its data. The probe allows two hours for that.
          startupProbe: {httpGet: &health {path: /healthz, port: metrics}, timeoutSeconds: 5, periodSeconds: 5, failureThreshold: 1440}
          readinessProbe: {httpGet: *health, timeoutSeconds: 5}
          livenessProbe: {httpGet: *health, timeoutSeconds: 5, periodSeconds: 30, failureThreshold: 10}
          resources:
            # For a GPU, add `nvidia.com/gpu: 1` here, and use the image grapevine:cuda.
            limits: {cpu: 2, memory: 4Gi} # the plan in the log shows the needed memory
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: task, mountPath: /task, readOnly: true}
            - {name: results, mountPath: /results}
            - {name: temporary, mountPath: /tmp}
            - {name: state, mountPath: /secret} # XDG_STATE_HOME of the image
            - {name: memory, mountPath: /dev/shm}
      volumes:
        - {name: task, configMap: {name: grapevine-task}}
        - {name: results, persistentVolumeClaim: {claimName: grapevine-results}}
        - {name: temporary, emptyDir: {}}
        - {name: state, emptyDir: {}}
        - {name: memory, emptyDir: {medium: Memory}}
