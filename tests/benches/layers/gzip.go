// Compresses standard input as docker and BuildKit do.
package main

import (
	"bufio"
	"compress/gzip"
	"errors"
	"io"
	"log"
	"os"
)

func main() {
	output := bufio.NewWriter(os.Stdout)
	compressor := gzip.NewWriter(output)
	_, err := io.Copy(compressor, os.Stdin)
	if err = errors.Join(err, compressor.Close(), output.Flush()); err != nil {
		log.Fatal(err)
	}
}
