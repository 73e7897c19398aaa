"""`food alert`: mail each thing that an operator must know, once. Only deploy/alert-agent runs it.

Pacemaker's alerts are too many, and arrive in any order and on any node. So an alert only starts a watch, which
compares the cluster's state with a record of what has been mailed, until the two agree.

view.py     reads the cluster's state
facts.py    decides what is worth a mail, and how long it must have lasted
watch.py    compares that with the record, and decides which mail is due
compose.py  words the mails
mailer.py   sends one
record.py   shares the record among the nodes, and chooses the node that sends
command.py  the loop around them

Invariants:
- One incident gives one mail when it begins, one when it worsens, and one when it ends. A mail says only what
  `foodctl check` and the history say at that time, and nothing is RESOLVED while the cluster is worse.
- A fact is recorded only after the mailer has accepted it. If a node dies in between, another one repeats the mail.
- Decisions rest on the catalog's traits and on Pacemaker's status, never on the text of food-state.
- Only a mailer that begins or ceases to fail changes the CIB, so Pacemaker's scheduler does not run because of a mail.
- While a node's mailer fails, each guardian reports that, and runs the alert on its own node
  (food/pacemaker/__main__.py). So another node takes the mails over, and the failing one notices its repair.
"""
