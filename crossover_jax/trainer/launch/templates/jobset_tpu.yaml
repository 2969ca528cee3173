# GKE with JobSet: two v5e slices of 256 chips on 64 hosts, joined by the data centre's network; one worker per slice.
#
#   export IMAGE=... CLAIM=... RUN=first
#   envsubst '$IMAGE $CLAIM $RUN' < experiments/launch/jobset_tpu.yaml | kubectl apply -f -
#
#   IMAGE  a container image with this repository as its working directory and its Python environment (jax[tpu])
#   CLAIM  a PersistentVolumeClaim that many nodes may mount (ReadWriteMany)
#   RUN    names the folder of this run
#
# GKE tells each pod its place (TPU_WORKER_ID, TPU_WORKER_HOSTNAMES, and MEGASCALE_* for several slices), and JAX reads
# it. No coordinator or service account is needed. completions = parallelism = chips per slice / chips per host.
# To change the number of slices, edit replicas, WORKERS and BATCH_SIZE.
#
# Algorithm and keys come from the config: with fashion_mnist.py, --config.crossover.during=True, added below, hides the
# messages behind the gradient.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: crossover
  annotations:
    alpha.jobset.sigs.k8s.io/exclusive-topology: cloud.google.com/gke-nodepool  # one slice, one node pool
spec:
  failurePolicy:
    maxRestarts: 0  # an error would recur
    rules:
      - action: RestartJobSetAndIgnoreMaxRestarts  # preempted: see podFailurePolicy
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
                    - {name: WORKERS, value: "2"}  # one worker per slice; it can also be a host or a part of one
                    - {name: BATCH_SIZE, value: "16384"}  # over all workers; a multiple of the number of chips
                    # No LIBTPU_INIT_ARGS: libtpu 0.0.52 overlaps sends with compute by default (docs/scaling.md).
                    # Process 0 writes the cache, all read it. By default it keeps only what took a second to compile.
                    - {name: JAX_COMPILATION_CACHE_DIR, value: /shared/jax-cache}
                    - {name: JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS, value: "0"}
                  command: [bash, -c]
                  args:
                    - |
                      set -euo pipefail
                      exec python experiments/train.py \
                        --distributed=yes \
                        --config=experiments/configs/fashion_mnist.py \
                        --config.num_workers="$WORKERS" \
                        --config.batch_size="$BATCH_SIZE" \
                        --config.eval_batch_size="$BATCH_SIZE" \
                        --config.dataset.data_dir=/shared/data \
                        --workdir=/shared/runs/${RUN} \
                        --initialization_timeout=600
                  resources:
                    limits: {google.com/tpu: 4}
                  volumeMounts:
                    - {name: shared, mountPath: /shared}
              volumes:
                - name: shared
                  persistentVolumeClaim: {claimName: "${CLAIM}"}
