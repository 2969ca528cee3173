# Islands on Kubernetes: an Indexed Job whose pods need not run together, with one island per node of eight GPUs.
#
#   crossover-jax islands keys my-keys island-{0..7}
#   kubectl create secret generic islands $(printf -- '--from-file=%s ' my-keys/{ca.crt,island-*})    without ca.key
#   export IMAGE=... CLAIM=... RUN=first FLAGS=
#   envsubst '$IMAGE $CLAIM $RUN $FLAGS' < islands.yaml | kubectl apply -f -
#
#   IMAGE  built from the Dockerfile that comes with this file, with ACCELERATOR=cuda12
#   CLAIM  a PersistentVolumeClaim that many nodes may mount (ReadWriteMany), with the prepared data in data/
#   RUN    names the folder of this run
#   FLAGS  go to `island`, such as '--model=NAME --data=/shared/chat.jsonl --lora=16'; none: Fashion-MNIST
#
# For a gated model of the Hub: kubectl create secret generic huggingface --from-file=token=FILE
#
# A lost pod is replaced alone, and the new one takes the state of a running island. Islands find each other by files on
# the shared volume, so a newcomer's address need not be known. Without such a volume, use a headless Service named
# islands with publishNotReadyAddresses, `subdomain: islands` in the pod, --roster=dns:islands:7000, and --found=True on
# one island until the run has begun. Then no file says that the run has ended: delete the Job if a pod that lost its
# folder starts after that.
# Kubernetes replaces a pod after a delay: 10 s, doubled for each pod of that island that has ended, up to 10 minutes.
# To change the number of islands, edit completions, parallelism, ISLANDS and minAvailable.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: islands
spec:
  minAvailable: 6  # draining nodes waits until restarted islands train again
  selector:
    matchLabels: {job-name: islands}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: islands
spec:
  completions: 8
  parallelism: 8
  completionMode: Indexed
  backoffLimitPerIndex: 20  # failures of one island; they do not count against the others (Kubernetes 1.29)
  podFailurePolicy:
    rules:
      # 75: the pod was told to end, or found no state yet, or no roster. It is replaced, and this is no failure.
      - action: Ignore
        onExitCodes: {containerName: island, operator: In, values: [75]}
      - action: Ignore  # its node was drained or lost
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: FailIndex  # an error of the island would recur; the others continue
        onExitCodes: {containerName: island, operator: In, values: [1]}
  template:
    spec:
      terminationGracePeriodSeconds: 150  # for the checkpoint; the default of 30 s may cut it off
      restartPolicy: Never
      tolerations:  # give up a node that does not answer after 30 s, not after 300
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      containers:
        - name: island
          image: ${IMAGE}
          env:
            - {name: ISLANDS, value: "8"}
            - {name: FLAGS, value: ""}  # where envsubst has not filled them in
            - {name: CONFIG, value: ""}  # the name of a config, or a file
            - {name: BATCH_SIZE, value: ""}  # over all islands
            - {name: HF_HOME, value: /shared/huggingface}  # one download for all pods and restarts
            - name: HF_TOKEN
              valueFrom: {secretKeyRef: {name: huggingface, key: token, optional: true}}
            - {name: CROSSOVER_JAX_NOTICE, value: "150"}  # the trainer warns if a save takes longer
            - name: ADDRESS
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # By default the cache keeps only what took a second to compile. With 0, restarted islands compile nothing.
            - {name: JAX_COMPILATION_CACHE_DIR, value: /shared/jax-cache}
            - {name: JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS, value: "0"}
          command: [bash, -c]
          args:
            - |
              set -euo pipefail
              set -- $FLAGS
              # For your own model, data or task, the trainer chooses what CONFIG and BATCH_SIZE leave open.
              own_flags='--(model|data|task|flagfile|config.task)[= ]|--config=(finetune|images|task)[: ]'
              own_keys='(^|[ {,])"?(config[.])?(dataset[.])?(data|data_dir|task)"? *[:=]'
              config="$CONFIG"
              if [[ " $*" =~ .*\ --config[=\ ]([^ ]+) ]]; then config="${BASH_REMATCH[1]}"; fi
              settings=(--config.num_workers="$ISLANDS")
              if ! grep -Eqs "$own_keys" "${config%%:*}"; then  # else a config file names them
                settings+=(--config.dataset.data_dir=/shared/data)
                if ! [[ "--config=$config $*" =~ $own_flags ]]; then  # a built-in data set
                  [[ " $*" == *" --dataset"* ]] || CONFIG="${CONFIG:-fashion_mnist}"
                  BATCH_SIZE="${BATCH_SIZE:-$((256 * ISLANDS))}"
                fi
              fi
              if [ -n "$CONFIG" ]; then settings+=(--config="$CONFIG"); fi
              if [ -n "$BATCH_SIZE" ]; then settings+=(--config.batch_size="$BATCH_SIZE"); fi
              for key in num_workers batch_size data_dir; do  # your flag overrides only one that is spelt alike
                [[ " ${*//-/_}" != *" __$key"* ]] || settings=("${settings[@]/#--config*.$key=/--$key=}")
              done
              exec python -m crossover_jax island \
                --roster=/shared/runs/${RUN}/roster \
                --name="island-$JOB_COMPLETION_INDEX" \
                --workdir="/shared/runs/${RUN}/island-$JOB_COMPLETION_INDEX" \
                --bind="$ADDRESS:7000" \
                --keys=/keys \
                --step_log=/tmp/steps \
                "${settings[@]}" "$@"
          ports:
            - {name: islands, containerPort: 7000}
          readinessProbe:  # ready if this container made a step in the last minute
            exec: {command: [bash, -c, 'test -n "$(find /tmp/steps -mmin -1)"']}
            periodSeconds: 10
          resources:
            # A pod that uses more memory than it requests is evicted first. Raise both to what your node can spare.
            requests: {cpu: "16", memory: 64Gi}
            limits: {nvidia.com/gpu: 8}
          volumeMounts:
            - {name: shared, mountPath: /shared}
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: shared
          persistentVolumeClaim: {claimName: "${CLAIM}"}
        - name: keys
          secret: {secretName: islands, defaultMode: 0400}
        - name: shm  # for NCCL; a container's default of 64 MB is too small
          emptyDir: {medium: Memory}
