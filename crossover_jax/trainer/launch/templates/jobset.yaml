# Kubernetes with JobSet, for nodes of eight GPUs: one pod, one process and one worker per node.
#
#   export IMAGE=... CLAIM=... RUN=first FLAGS=
#   envsubst '$IMAGE $CLAIM $RUN $FLAGS' < jobset.yaml | kubectl apply -f -
#
#   IMAGE  built from the Dockerfile that comes with this file, with ACCELERATOR=cuda12
#   CLAIM  a PersistentVolumeClaim that many nodes may mount (ReadWriteMany), with the prepared data in data/
#   RUN    names the folder of this run
#   FLAGS  go to `train`, such as '--model=NAME --data=/shared/chat.jsonl'; none: Fashion-MNIST
#
# For a gated model of the Hub: kubectl create secret generic huggingface --from-file=token=FILE
#
# All pods start again after a preemption, a lost node or a save that came too late. Coordinator and process id
# are explicit: JAX's own detection needs the package `kubernetes` and a service account that may read pods, jobs and
# services. To change the number of nodes, edit completions, parallelism and NUM_PROCESSES.
#
# Unless FLAGS or the config name an algorithm, workers gossip in int8, overlapped with compute where that is safe.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: crossover
spec:
  network:
    enableDNSHostnames: true  # pod i is <JobSet>-<replicated job>-<its index>-i.<JobSet>
    publishNotReadyAddresses: true  # process 0 is looked up before it is ready
  failurePolicy:
    # Counts all other failures. If a node is lost or a save outlasts the notice, a peer's error may be seen first.
    maxRestarts: 5
    rules:
      - name: preempted  # see podFailurePolicy
        action: RestartJobSetAndIgnoreMaxRestarts
        onJobFailureReasons: [PodFailurePolicy]
  replicatedJobs:
    - name: host
      replicas: 1
      template:
        spec:
          completions: 8
          parallelism: 8
          completionMode: Indexed
          backoffLimit: 0  # a single process cannot rejoin
          podFailurePolicy:
            rules:
              # 75: a pod was told to end, so all wrote a checkpoint and ended. This policy fails the job, and the set's
              # failurePolicy then restarts all pods, which resume from there.
              - action: FailJob
                onExitCodes: {containerName: train, operator: In, values: [75]}
              # Likewise if its node was lost, or took it away before the checkpoint was whole: an older one is resumed.
              - action: FailJob
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
          template:
            spec:
              terminationGracePeriodSeconds: 150  # for the checkpoint; the default of 30 s may cut it off
              restartPolicy: Never
              containers:
                - name: train
                  image: ${IMAGE}
                  env:
                    - {name: SHARED, value: /shared}  # or gs://a-bucket/folder: then remove the volume `shared`
                    - {name: NUM_PROCESSES, value: "8"}
                    - {name: FLAGS, value: ""}  # where envsubst has not filled them in
                    - {name: CONFIG, value: ""}  # the name of a config, or a file
                    - {name: WORKERS, value: ""}  # usually one per node
                    - {name: BATCH_SIZE, value: ""}  # over all workers; a multiple of the number of GPUs
                    - {name: HF_HOME, value: /shared/huggingface}  # one download for all pods and restarts
                    - name: HF_TOKEN
                      valueFrom: {secretKeyRef: {name: huggingface, key: token, optional: true}}
                    - {name: CROSSOVER_JAX_NOTICE, value: "150"}  # the trainer warns if a save takes longer
                    # Overlaps messages with compute: off by default in jaxlib 0.10; 0.12 decides by the kind of GPU.
                    - {name: XLA_FLAGS, value: --xla_gpu_enable_latency_hiding_scheduler=true}
                    - {name: CROSSOVER_JAX_WATCHDOG, value: "7200"}  # seconds until XLA aborts a hang; 0: never
                    # Process 0 writes the cache, all read it. By default it keeps only what took a second to compile.
                    - {name: JAX_COMPILATION_CACHE_DIR, value: "$(SHARED)/jax-cache"}
                    - {name: JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS, value: "0"}
                  command: [bash, -c]
                  args:
                    - |
                      set -euo pipefail
                      set -- $FLAGS
                      # For your own model, data or task, the trainer chooses what these variables leave open.
                      own_flags='--(model|data|task|flagfile|config.task)[= ]|--config=(finetune|images|task)[: ]'
                      own_keys='(^|[ {,])"?(config[.])?(dataset[.])?(data|data_dir|task)"? *[:=]'
                      config="$CONFIG"
                      if [[ " $*" =~ .*\ --config[=\ ]([^ ]+) ]]; then config="${BASH_REMATCH[1]}"; fi
                      settings=(--initialization_timeout=600)
                      if ! grep -Eqs "$own_keys" "${config%%:*}"; then  # else a config file names them
                        settings+=(--config.dataset.data_dir="$SHARED/data")
                        if ! [[ "--config=$config $*" =~ $own_flags ]]; then  # a built-in data set
                          [[ " $*" == *" --dataset"* ]] || CONFIG="${CONFIG:-fashion_mnist}"
                          WORKERS="${WORKERS:-$NUM_PROCESSES}"
                          BATCH_SIZE="${BATCH_SIZE:-$((256 * NUM_PROCESSES))}"
                          settings+=(--config.eval_batch_size="$BATCH_SIZE")
                        fi
                      fi
                      if [ -n "$CONFIG" ]; then settings+=(--config="$CONFIG"); fi
                      if [ -n "$WORKERS" ]; then settings+=(--config.num_workers="$WORKERS"); fi
                      if [ -n "$BATCH_SIZE" ]; then settings+=(--config.batch_size="$BATCH_SIZE"); fi
                      for key in num_workers batch_size data_dir; do  # your flag overrides only one that is spelt alike
                        [[ " ${*//-/_}" != *" __$key"* ]] || settings=("${settings[@]/#--config*.$key=/--$key=}")
                      done
                      exec python -m crossover_jax train \
                        --coordinator=crossover-host-0-0.crossover:8476 \
                        --num_processes="$NUM_PROCESSES" \
                        --process_id="$JOB_COMPLETION_INDEX" \
                        "${settings[@]}" \
                        --workdir="$SHARED/runs/${RUN}" "$@"
                  resources:
                    limits: {nvidia.com/gpu: 8}
                  volumeMounts:
                    - {name: shared, mountPath: /shared}
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - name: shared
                  persistentVolumeClaim: {claimName: "${CLAIM}"}
                - name: shm  # for NCCL; a container's default of 64 MB is too small
                  emptyDir: {medium: Memory}
