name: Bug report
description: A wrong result, an error or a hang.
body:
  - type: markdown
    attributes:
      value: For a vulnerability, follow `SECURITY.md` instead. Remove keys and tokens from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the whole error. With `--verbosity=1`, `train` adds its traceback.
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: The command or program
      description: The shortest one that shows it. For a run of the trainer, add its `config.json`.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: The file of `crossover-jax doctor --report doctor.md`
      description: >-
        Run it where the problem occurs, on a cluster in every process, and paste the file even if a check fails.
        It has the versions of this package, JAX, the driver and NCCL or libtpu, and no host names, addresses or paths.
    validations:
      required: true
