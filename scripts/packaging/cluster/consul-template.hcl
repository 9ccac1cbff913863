# Starts the broker, and reloads it when the servers in Consul's catalog change. The paths are
# relative to the working directory. See docs/operating/deploy.md#with-consul-template.

template {
  source      = "trunkline.conf.ctmpl"
  destination = "trunkline.conf"
  # The file contains the password of the routes.
  perms = "0600"
  # Several changes in a row cause one reload.
  wait {
    min = "2s"
    max = "10s"
  }
}

exec {
  command       = ["trunkline", "-c", "trunkline.conf"]
  reload_signal = "SIGHUP"
  # Lame duck mode, with more time than `lame_duck_duration`.
  kill_signal  = "SIGUSR2"
  kill_timeout = "150s"
}

# Service managers stop a program with this signal.
kill_signal = "SIGTERM"
