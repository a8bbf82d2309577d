package roster

import (
	"encoding/json"
	"math"
	"os"
	"testing"
)

func TestSharesMatchTheSharedVectors(t *testing.T) {
	var cases []struct {
		Name, Zone string
		policy
		Instances []struct {
			record
			Warmth, Share float64
		}
	}
	data, err := os.ReadFile("../../crates/registry/tests/vectors/balancing.json")
	if err == nil {
		err = json.Unmarshal(data, &cases)
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range cases {
		var candidates []candidate
		var shares []float64
		for _, instance := range c.Instances {
			if instance.State == "up" || instance.State == "suspect" {
				candidates = append(candidates, candidate{&member{record: instance.record}, instance.Warmth})
				shares = append(shares, instance.Share)
			}
		}
		weights := c.weights(candidates, c.Zone)
		total := 0.0
		for _, weight := range weights {
			total += weight
		}
		for at, weight := range weights {
			if !(math.Abs(weight/total-shares[at]) < 1e-4) {
				t.Errorf("%s: the weights %v do not match the shares %v", c.Name, weights, shares)
			}
		}
	}
}
