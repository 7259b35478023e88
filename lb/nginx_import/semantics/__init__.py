"""What nginx does with its directives: which server and location it chooses, and what variables hold."""
