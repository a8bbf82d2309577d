#!/usr/bin/env bash
# Sentinel: a flow rule that Java wrote blocks every call in Go, and the other way round.
#
# Expected: a Java and a Go service can read the same rules, for example from one key in etcd. The
# JSON documents look alike: resource, controlBehavior, maxQueueingTimeMs and more are in both.
# Happens: the limit is called count in Java and threshold in Go. Each ignores the other's name
# without an error, takes 0 as the limit, and blocks every call.
#
# Seen with sentinel-core 1.8.9 (rules read and written with fastjson, as in Sentinel's examples)
# and sentinel-golang 1.0.4 on 2026-12-22, calls that pass of 100 with a limit of 1000 per second:
#   rule of Java: 100 in Java, 0 in Go
#   rule of Go: 0 in Java, 100 in Go
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

quietly() { "$@" > command.log 2>&1 || { cat command.log >&2; exit 1; }; }

for artifact in com.alibaba.csp:sentinel-core:1.8.9 com.alibaba:fastjson:1.2.83; do
    quietly mvn dependency:copy -Dartifact="$artifact" -DoutputDirectory="$directory/jars"
done
cat > Finding.java <<'JAVA'
import com.alibaba.csp.sentinel.SphO;
import com.alibaba.csp.sentinel.slots.block.flow.FlowRule;
import com.alibaba.csp.sentinel.slots.block.flow.FlowRuleManager;
import com.alibaba.fastjson.JSON;
import java.util.List;

public class Finding {
    public static void main(String[] args) {
        if (args.length == 0) {
            System.out.println(JSON.toJSONString(List.of(new FlowRule("pay").setCount(1000))));
            return;
        }
        FlowRuleManager.loadRules(JSON.parseArray(args[0], FlowRule.class));
        int passed = 0;
        for (int call = 0; call < 100; call++) {
            if (SphO.entry("pay")) {
                passed++;
                SphO.exit();
            }
        }
        System.out.println(passed);
    }
}
JAVA

quietly go mod init finding
quietly go get github.com/alibaba/sentinel-golang@v1.0.4
cat > main.go <<'GO'
package main

import (
	"encoding/json"
	"fmt"
	"os"

	sentinel "github.com/alibaba/sentinel-golang/api"
	"github.com/alibaba/sentinel-golang/core/flow"
	"github.com/alibaba/sentinel-golang/ext/datasource"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	if len(os.Args) == 1 {
		text, err := json.Marshal([]flow.Rule{{Resource: "pay", Threshold: 1000}})
		check(err)
		fmt.Println(string(text))
		return
	}
	check(sentinel.InitDefault())
	rules := datasource.NewFlowRulesHandler(datasource.FlowRuleJsonArrayParser)
	check(rules.Handle([]byte(os.Args[1])))
	passed := 0
	for call := 0; call < 100; call++ {
		if entry, blocked := sentinel.Entry("pay"); blocked == nil {
			passed++
			entry.Exit()
		}
	}
	fmt.Println(passed)
}
GO
quietly go mod tidy
quietly go build -o in_go .

# Both write log files below the home directory, and Java prints log lines before the result.
in_java() { java -Duser.home="$directory" -cp 'jars/*' Finding.java "$@" | tail -n 1; }
in_go() { SENTINEL_LOG_DIR="$directory/logs" ./in_go "$@"; }

java_rule=$(in_java) go_rule=$(in_go)
java_in_java=$(in_java "$java_rule") java_in_go=$(in_go "$java_rule")
go_in_java=$(in_java "$go_rule") go_in_go=$(in_go "$go_rule")
echo "rule of Java: $java_in_java in Java, $java_in_go in Go"
echo "rule of Go: $go_in_java in Java, $go_in_go in Go"

if ((java_in_go > 0 || go_in_java > 0)); then
    echo "The behaviour has changed: a rule of the other language lets calls pass." >&2
    exit 1
fi
