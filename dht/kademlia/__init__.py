"""The Kademlia protocol, built on the `kademlia` package."""
