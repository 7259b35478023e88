"""
Translates an nginx config into Accord's, for `lb import nginx`. The daemon never imports this package.

Each directive is translated, needless, or listed with its reason, and whatever a rule of nginx refuses
stays refused.
"""
