"""The replica that keeps the log on the members' own disks, with Raft or Paxos."""
