"""The versions of the releases, and what their ranks do when they meet."""
