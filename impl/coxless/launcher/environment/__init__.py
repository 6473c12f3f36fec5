"""What a launcher tells a process through its environment. It imports nothing of the library, so all may import it."""
