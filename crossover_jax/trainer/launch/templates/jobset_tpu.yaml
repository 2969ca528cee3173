# GKE with JobSet: two v5e slices of 256 chips on 64 hosts, joined by the data centre's network; one worker per slice.
#
#   export IMAGE=... CLAIM=... RUN=first FLAGS=
#   envsubst '$IMAGE $CLAIM $RUN $FLAGS' < jobset_tpu.yaml | kubectl apply -f -
#
#   IMAGE  built from the Dockerfile that comes with this file, with ACCELERATOR=tpu
#   CLAIM  a PersistentVolumeClaim that many nodes may mount (ReadWriteMany), with the prepared data in data/
#   RUN    names the folder of this run
#   FLAGS  go to `train`, such as '--model=NAME --data=/shared/chat.jsonl'; none: Fashion-MNIST
#
# For a gated model of the Hub: kubectl create secret generic huggingface --from-file=token=FILE
#
# GKE tells each pod its place (TPU_WORKER_ID, TPU_WORKER_HOSTNAMES, and MEGASCALE_* for several slices), and JAX reads
# it. No coordinator or service account is needed. completions = parallelism = chips per slice / chips per host.
# The TPU runtime numbers the processes, so any pod may be the one that prints: read the run's logs/process-0.log.
# To change the number of slices, edit replicas, WORKERS and BATCH_SIZE.
#
# Unless FLAGS or the config name an algorithm, workers gossip in int8, overlapped with compute where that is safe.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: crossover
  annotations:
    alpha.jobset.sigs.k8s.io/exclusive-topology: cloud.google.com/gke-nodepool  # one slice, one node pool
spec:
  failurePolicy:
    # Counts all other failures. If a node is lost or a save outlasts the notice, a peer's error may be seen first.
    maxRestarts: 5
    restartStrategy: BlockingRecreate  # no new slice may meet an old one
    rules:
      - name: preempted  # see podFailurePolicy
        action: RestartJobSetAndIgnoreMaxRestarts
        onJobFailureReasons: [PodFailurePolicy]
  replicatedJobs:
    - name: slice
      replicas: 2
      template:
        spec:
          completions: 64
          parallelism: 64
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
              hostNetwork: true  # as in jax-ml/jax, examples/k8s/mnist-training
              dnsPolicy: ClusterFirstWithHostNet
              nodeSelector:
                cloud.google.com/gke-tpu-accelerator: tpu-v5-lite-podslice
                cloud.google.com/gke-tpu-topology: 16x16
              containers:
                - name: train
                  image: ${IMAGE}
                  env:
                    - {name: SHARED, value: /shared}  # or gs://a-bucket/folder: then remove the volume `shared`
                    - {name: WORKERS, value: "2"}  # one worker per slice; it can also be a host or a part of one
                    - {name: FLAGS, value: ""}  # where envsubst has not filled them in
                    - {name: CONFIG, value: ""}  # the name of a config, or a file
                    - {name: BATCH_SIZE, value: ""}  # over all workers; a multiple of the number of chips
                    - {name: HF_HOME, value: /shared/huggingface}  # one download for all pods and restarts
                    - name: HF_TOKEN
                      valueFrom: {secretKeyRef: {name: huggingface, key: token, optional: true}}
                    - {name: CROSSOVER_JAX_NOTICE, value: "150"}  # the trainer warns if a save takes longer
                    # Process 0 writes the cache, all read it. By default it keeps only what took a second to compile.
                    - {name: JAX_COMPILATION_CACHE_DIR, value: "$(SHARED)/jax-cache"}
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
                      settings=(--config.num_workers="$WORKERS")
                      if ! grep -Eqs "$own_keys" "${config%%:*}"; then  # else a config file names them
                        settings+=(--config.dataset.data_dir="$SHARED/data")
                        if ! [[ "--config=$config $*" =~ $own_flags ]]; then  # a built-in data set
                          [[ " $*" == *" --dataset"* ]] || CONFIG="${CONFIG:-fashion_mnist}"
                          BATCH_SIZE="${BATCH_SIZE:-16384}"
                          settings+=(--config.eval_batch_size="$BATCH_SIZE")
                        fi
                      fi
                      if [ -n "$CONFIG" ]; then settings+=(--config="$CONFIG"); fi
                      if [ -n "$BATCH_SIZE" ]; then settings+=(--config.batch_size="$BATCH_SIZE"); fi
                      for key in num_workers batch_size data_dir; do  # your flag overrides only one that is spelt alike
                        [[ " ${*//-/_}" != *" __$key"* ]] || settings=("${settings[@]/#--config*.$key=/--$key=}")
                      done
                      exec python -m crossover_jax train \
                        --distributed=yes \
                        "${settings[@]}" \
                        --workdir="$SHARED/runs/${RUN}" \
                        --initialization_timeout=600 "$@"
                  resources:
                    limits: {google.com/tpu: 4}
                  volumeMounts:
                    - {name: shared, mountPath: /shared}
              volumes:
                - name: shared
                  persistentVolumeClaim: {claimName: "${CLAIM}"}
