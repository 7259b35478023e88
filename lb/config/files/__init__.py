"""Reading and checking the files that the config names, such as certificates and error pages."""
