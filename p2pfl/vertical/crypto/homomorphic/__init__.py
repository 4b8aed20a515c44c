"""One member's matrix times another member's encrypted vector, by ring-LWE or by Paillier's scheme."""
