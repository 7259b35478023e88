"""
Compares real nginx with the result of `lb import nginx`, on generated configs.

- `configs` and `requests` turn a seed into a config and the requests for it.
- `lab` has the files and the backends, and `nginx` and `accord` serve a config with them.
- `verdicts` judges each pair of responses, from its `evidence`.
- `on_purpose` and `remarks` excuse the differences that the reference or the import lists.
- `search` runs seeds, and shrinks the configs that fail.
"""
