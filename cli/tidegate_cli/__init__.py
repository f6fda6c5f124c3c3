"""The `tidegate` command: `commands` has what people type, the rest what that does."""
