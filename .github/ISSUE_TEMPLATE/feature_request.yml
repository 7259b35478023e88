name: Feature request
description: Suggest a new feature or a change.
labels: [enhancement]
body:
  - type: textarea
    id: goal
    attributes:
      label: What are you trying to do?
      description: Describe your setup, and what prevents you from doing this today.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: What should Accord do?
      description: If you can, show the config or command that you would like to write.
  - type: textarea
    id: alternatives
    attributes:
      label: Workarounds and other proxies
      description: Describe what you do instead, or how another proxy solves the problem.
