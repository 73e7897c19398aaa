"""The checks of fencing and quorum, for `foodctl doctor` and the guardian's health conditions. They do no I/O."""
