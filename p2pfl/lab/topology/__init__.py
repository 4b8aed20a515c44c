"""What `p2pfl topology` computes, prints and draws."""
