"""What operators can see and do, independent of whether a command or the admin asks for it."""
