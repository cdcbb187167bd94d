"""Tables: CSV dialects, cells, times, and the encoding of columns as numbers."""
