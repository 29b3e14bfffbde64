# Debian's nginx with its stock configuration. Needs: skerry dev --host-path /etc/nginx --host-path /var/www
name: nginx
command: [/usr/sbin/nginx, -g, "daemon off;"]
network: bridge  # it listens on all addresses, so never fall back to the host network
ports: [{name: http, containerPort: 80}]
volumes:
  - {name: conf, hostPath: {path: /etc/nginx}}
  - {name: www, hostPath: {path: /var/www}}
  - {name: state, emptyDir: {}}
volumeMounts:
  - {name: conf, mountPath: /etc/nginx, readOnly: true}
  - {name: www, mountPath: /var/www, readOnly: true}
  - {name: state, mountPath: /var/log/nginx, subPath: log}
  - {name: state, mountPath: /var/lib/nginx, subPath: lib}
