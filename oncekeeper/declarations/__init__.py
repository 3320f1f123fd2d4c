"""What an application declares besides its handlers: hooks, included modules and limits."""
