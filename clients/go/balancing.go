package roster

import "slices"

// The warmth of an instance that has just come into service.
const warmthMin = 0.1

// policy is the part of an app's policy that affects load balancing.
type policy struct {
	WarmUp       span           `json:"warm_up"`
	OwnZoneFirst int            `json:"own_zone_first"`
	Split        map[string]int `json:"split"`
}

// A candidate is an instance that is in service, and that the caller can use.
type candidate struct {
	*member
	// How much of its warm-up has passed, from warmthMin to 1.
	warmth float64
}

func (c candidate) warmWeight() float64 { return float64(c.Weight) * c.warmth }

// weights returns a number for each candidate, to which its share of the calls from zone is proportional. It is 0 for
// one that gets no calls. docs/reference/balancing.md is the specification.
func (p policy) weights(candidates []candidate, zone string) []float64 {
	weights := make([]float64, len(candidates))
	isSplit := false
	for version, percent := range p.Split {
		if percent == 0 {
			continue
		}
		group := p.near(candidates, zone, func(c candidate) bool { return c.Version == version })
		var total, warmth float64
		for _, at := range group {
			total += candidates[at].warmWeight()
			warmth = max(warmth, candidates[at].warmth)
		}
		for _, at := range group {
			weights[at] = float64(percent) * warmth * candidates[at].warmWeight() / total
			isSplit = true
		}
	}
	if !isSplit {
		for _, at := range p.near(candidates, zone, func(candidate) bool { return true }) {
			weights[at] = candidates[at].warmWeight()
		}
	}
	return weights
}

// near returns the indexes of the members of a group. If enough of them are up in zone, it returns only those in zone.
func (p policy) near(candidates []candidate, zone string, isMember func(candidate) bool) []int {
	group := make([]int, 0, len(candidates))
	upInZone := 0
	for at, c := range candidates {
		if isMember(c) {
			group = append(group, at)
			if c.Zone == zone && c.State == "up" {
				upInZone++
			}
		}
	}
	if zone == "" || p.OwnZoneFirst == 0 || upInZone < p.OwnZoneFirst {
		return group
	}
	return slices.DeleteFunc(group, func(at int) bool { return candidates[at].Zone != zone })
}
