// Runs tasks of Oncekeeper: writes a letter for each. docs/reference/other-languages.md explains the requests and answers.
// Start it with: POST_OFFICE_SECRET=… go run server.go PORT FOLDER
package main

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"sync"
)

type request struct {
	Mode      string
	Task      string
	Fence     int
	Arguments struct{ To string }
}

var (
	folder = os.Args[2]
	secret = []byte(os.Getenv("POST_OFFICE_SECRET"))
	lock   sync.Mutex // no two tasks run at the same time
)

func isSigned(r *http.Request, body []byte) bool {
	code := hmac.New(sha256.New, secret)
	code.Write(body)
	expected := "sha256=" + hex.EncodeToString(code.Sum(nil))
	return hmac.Equal([]byte(expected), []byte(r.Header.Get("Oncekeeper-Signature")))
}

func answer(r request) (int, any) {
	lock.Lock()
	defer lock.Unlock()
	sent := filepath.Join(folder, r.Task+".letter")
	checked := filepath.Join(folder, r.Task+".checked")
	if _, err := os.Stat(sent); err == nil {
		return 409, map[string]bool{"done": true}
	}
	if r.Mode == "check" {
		// After this answer the task runs again, with a higher fence. An earlier request may still be on its way,
		// so remember which ones must not run any more.
		if err := os.WriteFile(checked, []byte(strconv.Itoa(r.Fence)), 0o644); err != nil {
			return 500, err.Error()
		}
		return 200, map[string]bool{"done": false}
	}
	if text, err := os.ReadFile(checked); err == nil {
		if last, err := strconv.Atoi(string(text)); err != nil || r.Fence <= last {
			return 410, "this attempt is over"
		}
	}
	if r.Arguments.To == "" {
		return 422, "a letter needs an address" // another try would not help: a dead letter
	}
	if err := os.WriteFile(sent+".new", []byte("Dear "+r.Arguments.To+"\n"), 0o644); err != nil {
		return 500, err.Error() // it is tried again if the check finds no effect
	}
	if err := os.Rename(sent+".new", sent); err != nil {
		return 500, err.Error()
	}
	return 200, "sent to " + r.Arguments.To
}

func serve(w http.ResponseWriter, r *http.Request) {
	var task request
	status, said := 403, any("wrong signature")
	body, err := io.ReadAll(r.Body)
	if err == nil && isSigned(r, body) {
		if err := json.Unmarshal(body, &task); err != nil {
			status, said = 400, err.Error()
		} else {
			status, said = answer(task)
			w.Header().Set("Oncekeeper-Task", task.Task) // this code answered, and not a proxy
		}
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	json.NewEncoder(w).Encode(said)
}

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:"+os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("listening on port", listener.Addr().(*net.TCPAddr).Port)
	log.Fatal(http.Serve(listener, http.HandlerFunc(serve)))
}
