// 9-web.json comes later, and replaces it.
service {
  name = "web"
  port = 1
}
