// Writes a Trivy database with one advisory: trivy_db FILE PACKAGE.
package main

import (
	"log"
	"os"

	bolt "go.etcd.io/bbolt"
)

func put(tx *bolt.Tx, key, value, root string, nested ...string) {
	bucket, err := tx.CreateBucketIfNotExists([]byte(root))
	for _, name := range nested {
		check(err)
		bucket, err = bucket.CreateBucketIfNotExists([]byte(name))
	}
	check(err)
	check(bucket.Put([]byte(key), []byte(value)))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	db, err := bolt.Open(os.Args[1], 0o600, nil)
	check(err)
	check(db.Update(func(tx *bolt.Tx) error {
		put(tx, "CVE-2026-0001", `{"FixedVersion":"2.0"}`, "debian 12", os.Args[2])
		put(tx, "CVE-2026-0001", `{"Title":"planted","Severity":"CRITICAL"}`, "vulnerability")
		put(tx, "debian 12", `{"ID":"debian","Name":"planted"}`, "data-source")
		return nil
	}))
	check(db.Close())
}
