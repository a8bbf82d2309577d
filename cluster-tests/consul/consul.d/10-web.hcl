// 9-web.json is loaded later, and replaces this definition.
service {
  name = "web"
  port = 1
}
