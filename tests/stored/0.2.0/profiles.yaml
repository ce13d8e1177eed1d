staging:
  broker: 127.0.0.1:9443
  principal: reader
  token_file: ~/token
  tls: true
  ca: authority.pem
local:
  broker: 127.0.0.1:9001
  principal: admin
  token: example
