"""Code that two or more of food's processes use. Of food's other packages, it imports only `conditions`."""
