# The image that the Kubernetes files name as IMAGE: Python, crossover_jax with its trainer, and JAX for one kind of
# device. Build it in a folder that has this file and one wheel of crossover_jax:
#
#   pip wheel --no-deps /path/to/a/clone                   or git+https://...; not needed if you have the wheel
#   docker build --build-arg ACCELERATOR=cuda12 --tag "$IMAGE" .
#   docker push "$IMAGE"
#
# ACCELERATOR is cpu, cuda12, cuda13 or tpu. JAX's wheels bring CUDA's libraries or libtpu, so the node needs only its
# driver. For a config of your own, add `COPY my_config.py .` at the end, and pass --config=my_config.py.
FROM python:3.13-slim

ARG ACCELERATOR=cpu
# pip would only warn about an extra that JAX does not have, and the image would train on the CPU.
RUN case "$ACCELERATOR" in \
      cpu | cuda12 | cuda13 | tpu) ;; \
      *) echo "ACCELERATOR must be cpu, cuda12, cuda13 or tpu, got '$ACCELERATOR'." >&2; exit 2 ;; \
    esac

WORKDIR /opt/crossover
COPY crossover_jax-*.whl ./
# The wheel lists the tested version of every package.
RUN set -- crossover_jax-*.whl \
    && if [ "$#" -ne 1 ]; then echo "The folder must have one wheel of crossover_jax, got $*." >&2; exit 2; fi \
    && python -m zipfile --extract "$1" wheel \
    && pip install --no-cache-dir --constraint wheel/crossover_jax/trainer/launch/constraints.txt \
      "./$1[huggingface,gcs]" "jax[$ACCELERATOR]" \
    && rm -r wheel

# GKE mounts NVIDIA's driver here, and leaves it to the image to look.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64
# Lines reach `kubectl logs` at once.
ENV PYTHONUNBUFFERED=1
CMD ["crossover-jax", "--help"]
