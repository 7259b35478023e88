name: Bug report
description: Accord does not behave as its documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Do not report a vulnerability here.
        Follow SECURITY.md, which is also on this repository's Security tab.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: Include the commands or requests, and name the client and the backend server.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Output of `lb version`
    validations:
      required: true
  - type: input
    id: platform
    attributes:
      label: Operating system, architecture and installation method
      placeholder: Debian 13, ARM64, Debian package
    validations:
      required: true
  - type: textarea
    id: config
    attributes:
      label: Config
      description: Paste the smallest config that shows the problem. Remove tokens, secrets and keys.
      render: toml
  - type: textarea
    id: logs
    attributes:
      label: Logs and the output of `lb status`
      render: text
