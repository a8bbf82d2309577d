/* Syntax that an HCL 2 parser would interpret differently, or reject. */
services {
  name = "texts"
  port = 0443
  tags = ["${x}", "$${x}", "%{x}", "%%{x}", "${HOME:-${PWD}}\t", "%{http_code}", "\u0024{a\tb}", "\u00e9\"\\"]
  meta {
    plain = <<END
  ${a} \n
  END
    indented = <<-END
      a
        b
    END
    not_all_indented = <<-END
      a

      b
    END
    empty = <<END
END
  }
}

services {
  name = "db"
  port = 5.432e3
  weights = { passing = 3, warning = 2 }
  tagged_addresses "wan" {
    address = "192.0.2.8"
    port    = 1
  }
  check {
    name     = "script"
    args     = ["sh", "-c", "test ${A:-1} = 1"]
    interval = "1h"
  }
}

services = [
  {
    "name" = "cache"
    checks = [{ name = "one", ttl = "1h" }, { name = "two", ttl = "1h" }],
  },
]
