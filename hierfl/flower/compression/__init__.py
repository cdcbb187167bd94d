"""How the arrays of Flower's messages travel with `OneBit`."""
